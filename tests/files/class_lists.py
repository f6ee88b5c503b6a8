"""Class lists with what the command and the web UI must both read in them. None stands for a refusal."""

ANN_AND_BOB = [("ann", False), ("bob", True)]
CLASS_LISTS = {
    "ann\nbob same": ANN_AND_BOB,
    "ann\rbob same\r": ANN_AND_BOB,
    "# term\n\n ann  # new\nbob\tSAME\n": ANN_AND_BOB,
    "sep=;\n# autumn term\n'ann' # left early\n\tbob\tSAME\n\x1a": ANN_AND_BOB,
    '\ufeffsep=;\r\nName;Known\r\n"ann";\r\n;\r\n"bob";"same"\r\n': ANN_AND_BOB,
    '"# term, autumn"\nann,#new\nbob,same': ANN_AND_BOB,
    'ann,"# new"\nbob,same': ANN_AND_BOB,
    "\ufeffann\n\ufeffbob\u00a0same": ANN_AND_BOB,  # two files, joined with cat
    **{f"{title}\nann\nbob same": ANN_AND_BOB for title in ("Email", "E-mail address", "Student;", "LOGIN")},
    "member\nmembers": [("member", False), ("members", False)],
    "members\nann": [("members", False), ("ann", False)],
    "ann\nname\nemail": [("ann", False), ("name", False), ("email", False)],
    "ann.lee@example.org": [("ann.lee@example.org", False)],
    **dict.fromkeys(("ann#2", "gpl_secret", "ann,gpl_secret", "ann,bob", "ann\nANN", "same", "ann same same")),
    **dict.fromkeys(("Ann <ann@example.org>", "1234", "zoë", "a" * 65, "an\u200bn")),
}

"""Declare each reason once, in the module of its subject.

A *reason* says why a job or a replica is in its state. For example, a job that finds no free GPU waits with

    NO_CAPACITY.reason("0 of 2 GPUs free on gpu1")

That value, a `Reason`, is what the log stores and the nodes send: a code, a sentence, and perhaps a hint for this one
case. Whatever is the same for every such reason stands in the declaration `NO_CAPACITY`, in queue.py: the headline for
the web UI, the meaning for the manual, the default hint, the next step, and the name that Slurm has for it.

If a sentence is made from a few details, a function below the declaration takes them, such as
`exits.unkillable(pids)`. If a rule has to tell its own story, as placement does, that rule writes the sentence.

A code may come from a node of another release, so it need not be declared here. Always look one up with
`catalog.kind_of`. Begin with kind.py.
"""

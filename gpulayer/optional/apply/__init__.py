"""`gpulayer apply` and `export`. cli/ reads the files, api/ matches them with the state, and core/ has the rules."""

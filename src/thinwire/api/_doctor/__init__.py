"""What `thinwire doctor` finds out about `share`. Its survey of machines is in `measure`.

`needs` looks at this PC. For `--share`, `checks` judges `runs` of the training in `script`.
"""

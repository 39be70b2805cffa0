"""`thinwire demo`: one DDP script on one host, and on two hosts with a slow link.

`command` fits the `setting` to this PC, and has `training` run `script` once for each row. `link`
and `slowdown` imitate the second PC. `results` and `report` say what came out.
"""

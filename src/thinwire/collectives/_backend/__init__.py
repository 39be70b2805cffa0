"""torch.distributed on thinwire's wire, for hosts between which gloo and NCCL can't work.

`wire/process_group.py` decides when it is taken.
docs/internals/decisions/0009-wire-backend.md says why.
"""

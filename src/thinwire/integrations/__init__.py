"""Other people's training frameworks, one line each.

Where the framework owns the loop it takes a callback: `thinwire.integrations.transformers` for the
Trainer of transformers, `thinwire.integrations.lightning` for that of Lightning. Where the loop is
the user's, as with Accelerate and Fabric, the line is `tw.ddp_hook(model, method=...)`.
"""

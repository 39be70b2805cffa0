"""The only package that knows which operating system this is.

Other code calls what is here, and never tests for a platform; tests/test_platforms.py holds that.
Nothing here imports torch.
"""

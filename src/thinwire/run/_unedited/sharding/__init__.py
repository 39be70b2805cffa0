"""Keeps FSDP's shards inside each host, and puts them together for a rescue."""

"""A method inside DistributedDataParallel, and so inside the frameworks."""

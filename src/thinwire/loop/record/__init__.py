"""What a loop logs, records and costs."""

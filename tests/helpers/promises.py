"""Ties tests to the promises of docs/guides/privacy.md and docs/reference/privacy.md."""


def promise(*words):
    """Mark a test with words of the paragraphs, items or table rows that it checks.

    tests/federated/test_promises.py reads these calls, and fails for a promise without a test.
    """
    return lambda test: test

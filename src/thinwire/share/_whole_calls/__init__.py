"""Whole calls in turn: each call goes to one host, and its backward pass runs beside later calls.

    joiner       f0 b0──── f2 b2────          f: forward, for which the script waits
    first host      f1 b1──── f3 b3────       b: backward, which runs while the script goes on

Reading a `.grad` waits for the gradients that are owed, so a loop that accumulates is exact. A
loop with one call a step gains only with the delay, in which each gradient counts one step later.
"""

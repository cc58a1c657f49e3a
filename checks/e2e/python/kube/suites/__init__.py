"""Each module is a suite: `setup()` runs on an empty cluster, and then the selected functions of `CASES`, in order.

A case fails by raising an exception. It must also pass if it is the only one selected.
"""

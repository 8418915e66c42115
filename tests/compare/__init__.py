"""Finds regressions by running random incidents on two versions of buquet.

See "Comparing with the last release" in docs/internals/simulation.md.
"""

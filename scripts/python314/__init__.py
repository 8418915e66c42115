"""Rewrites a copy of the tree for Python 3.14, for the builds that conda-forge lacks for 3.15."""

"""The checks that the command `doctor` runs on a store and on its workers."""

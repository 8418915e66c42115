"""The methods of `Queue`, in three base classes. Each builds on the one before."""

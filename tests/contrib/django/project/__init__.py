"""A Django site for the tests of `buquet.contrib.django`."""

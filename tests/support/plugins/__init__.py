"""Rules for the whole test run, as pytest plugins."""

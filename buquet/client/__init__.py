"""The API of producers and operators: submit, find, wait for and change tasks."""

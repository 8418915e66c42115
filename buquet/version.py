"""The version of buquet. The build reads it from here."""

VERSION = "0.15.0"

"""Integrations: Alembic, Django, Flask, OpenTelemetry, PyInstaller, SQLAlchemy."""

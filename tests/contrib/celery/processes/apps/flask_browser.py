"""Sends requests to the Flask app."""

from flask_site import create_app

browser = create_app().test_client()

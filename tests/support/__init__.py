"""Servers, proxies, pytest plugins and helpers that tests share."""

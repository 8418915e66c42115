"""Azure Blob Storage as a store for buquet: `az://container/prefix`."""

from buquet_azure.store import AzureStore

__all__ = ["AzureStore"]

"""Programs that maintain the documentation. They are not part of the package."""

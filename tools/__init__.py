"""Programs that maintain the documentation and the tests. They are not part of the package."""

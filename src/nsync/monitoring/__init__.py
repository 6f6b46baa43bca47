"""Reports the state of an instance: for `status`, `doctor`, the dashboard and the metrics."""

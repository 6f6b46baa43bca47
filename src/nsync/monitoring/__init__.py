"""Reports the state of an instance: for `status`, `doctor`, the dashboard and the metrics.

It reports on the extensions too, so it stands above them. A node gets its checks, and the job of
`probing`, through `nsync.wiring`.
"""

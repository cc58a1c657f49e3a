"""The Kubernetes check: its cluster, its images, and in `suites` its cases."""

"""Benchmarks of hivewire, most of them compared with a peer program in the same run.

Run them with `make bench [NAME=...]`. Each module describes its method and limitations, and
`docs/reference/benchmarks.md` shows the latest results.
"""

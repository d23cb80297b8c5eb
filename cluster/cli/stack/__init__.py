"""Deploys a stack and reports its progress.

Modules:
    deploy: Deploying a stack: every request is rehearsed first, so that a refused one changes
        nothing.
    images: Images of services: which content a tag means now, and who may pull it.
    progress: Waiting until a stack runs, and saying why something does not come up.
"""

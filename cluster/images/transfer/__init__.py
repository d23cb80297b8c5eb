"""Moves images into and out of the store without pulling them.

Modules:
    archive: Reads the outer tar archive of `docker save` and of OCI archives, which is untrusted
        input.
    export: Sends stored images out: as an archive for `docker save`, or to a registry for `docker
        push`.
    extractor: Helper process that stages the files of an image archive, each under its digest.
    importer: Verifies staged images and adds them to the store: the only way in besides a pull.
    layout: Finds the images in the files of a Docker archive or an OCI layout, which are untrusted
        (pure).
    load: Turns an archive or an upload into local images.
"""

"""Moves images into and out of the store without pulling them.

Modules:
    archive: Stages the images of an untrusted Docker or OCI archive, which skopeo reads in a
        sandbox.
    export: Sends stored images out: as an archive for `docker save`, or to a registry for `docker
        push`.
    extractor: Helper process that does for an image archive what skopeo 1.9 cannot do.
    importer: Verifies staged images and adds them to the store: the only way in besides a pull.
    layout: Parses the untrusted names and indexes of images in archives and OCI layouts (pure).
    load: Turns an archive or an upload into local images.
    sandbox: Helper process that runs a program on untrusted input, without access to the node.
    tar_file: Lists and decompresses an untrusted image archive within bounds, on the node and in
        the client.
"""

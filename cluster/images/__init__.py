"""Container images on this node: `ImageStore.ensure` pulls and unpacks, runtimes mount the layers.

skopeo fetches from registries; a confined process unpacks each layer once.

Modules:
    catalog: Which names lead to which image here: one small file per name.
    error_messages: Tells people why an image cannot be had, in Docker's words where it has some
        (pure).
    gc: Removes images that somebody asks to remove or nobody uses, and the files that no image
        needs.
    image: An image that is ready to run (pure).
    inventory: The images of a node under all their names, and which of them may go (pure).
    layer_archive: Reads the tar archive of a layer within fixed bounds, and verifies its diff ID.
    layers: Unpacked layers: each is one directory, whichever images have it.
    leases: Which tasks need which images: a link per task in the store, to a file that the task
        keeps.
    locks: Locks on files: they hold between the daemons of one machine, and end with who holds
        them.
    manifest: Reads what registries say of an image: its manifest and its configuration (pure).
    reference: Names of images, read as Docker reads them (pure).
    registry: What registries are asked, through skopeo: mirrors, certificates, tokens, retries are
        its own.
    relay: Runs skopeo for daemons that reach no registry themselves: those of a local cluster.
    removal: What `docker rmi` removes, and when it refuses, with Docker's words (pure).
    skopeo: Runs skopeo: here, or through whoever stands where the registries are.
    store: The images of a node: pulled once, unpacked once, and found again without their registry.
    unpack: Unpacks one layer of an image on top of those below it, as a confined helper process.
"""

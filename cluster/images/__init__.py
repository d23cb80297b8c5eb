"""Container images on this node: `ImageStore.ensure` pulls and unpacks, runtimes mount the layers.

skopeo fetches from registries; a confined process unpacks each layer once.

Modules:
    catalog: which names lead to which image here
    collector: removes images, and whatever no image and no task needs
    image: an image that is ready to run (pure)
    inventory: the images of a node under all their names (pure)
    layer_archive: reads a layer's archive within bounds and verifies its diff ID
    layers: unpacked layers, shared by images
    locks: locks that hold between daemons
    manifest: what registries say of an image (pure)
    reference: names of images, as Docker reads them (pure)
    registry: what registries are asked
    relay: runs skopeo for daemons that reach no registry themselves
    removal: what `docker rmi` removes, and when it refuses (pure)
    skopeo: the program that speaks to registries
    store: the images of a node
    unpack: unpacks one layer, as a process of its own (lean)
    uses: which tasks need which images
    words: why an image cannot be had, for people (pure)
"""

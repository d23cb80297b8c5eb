"""The options of `hivewire service create` and `update`, and their effect on a service spec.

The options have the names and the syntax of the Docker CLI.

Modules:
    capabilities: Applies `--cap-add` and `--cap-drop` to a service spec, with the Docker CLI's
        rules (pure).
    declarations: Assembles the click options that describe a service, for `create` and for
        `update`.
    document: Reads parsed options, and writes values into a service spec in Docker's JSON (pure).
    file_reference: Converts the `--secret` and `--config` options of services to Engine API
        references.
    mounts: Parses the `--mount` option into an item of the Engine API's `Mounts` list (pure).
    repeated: The options that fill a list or map of a service spec (pure).
    single: The options that set one value of a service spec, in both `create` and `update` (pure).
    spec: Builds an Engine API service spec from command-line options.
"""

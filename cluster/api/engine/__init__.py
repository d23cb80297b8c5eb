"""Engine API routes that concern one node: containers, images, volumes and events."""

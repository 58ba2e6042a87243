//! Volume, image and network operations give the same result through the CLI and the Engine API.

//! Containers keep their image, volumes and published ports.

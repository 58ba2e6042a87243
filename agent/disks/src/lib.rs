//! What pods use on a node's disks: images, volume directories and free space.

pub mod disks;
pub mod images;
pub mod volumes;

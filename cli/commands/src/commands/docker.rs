//! The commands that follow Docker's: containers, images, volumes, networks and stacks.

pub(crate) mod build;
pub(crate) mod buildx;
pub(crate) mod compose;
pub(crate) mod containers;
pub(crate) mod cp;
mod disk_usage;
pub(crate) mod image;
pub(crate) mod images;
pub(crate) mod info;
pub(crate) mod network;
pub(crate) mod operations;
pub(crate) mod run;
pub(crate) mod stack;
pub(crate) mod template;
pub(crate) mod volume;

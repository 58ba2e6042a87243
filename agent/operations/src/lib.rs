//! The Node's status, the controllers' driver, the list of problems, notifications, checks, metrics, drills, reboots and the updates of stacks.

pub mod controllers;
pub mod doctor;
mod drill_record;
pub mod drills;
pub mod monitor;
pub mod node;
pub mod notifications;
pub mod obstacles;
pub mod problems;
mod reboot_record;
pub mod reboots;
pub mod stack_updates;

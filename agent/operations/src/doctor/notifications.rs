//! Finds the receivers of notifications to which deliveries fail.

use api::skein_v1::DeliveryFailure;
use raft_store::View;

use super::Finding;
use crate::notifications::queue::{MAX_MESSAGES, Queue};
use crate::notifications::settings::Receiver;

pub fn examine(view: &View) -> Vec<Finding> {
    Receiver::all(view).iter().filter_map(|receiver| examine_receiver(view, receiver)).collect()
}

fn examine_receiver(view: &View, Receiver { name, id, .. }: &Receiver) -> Option<Finding> {
    let queue = Queue::of(view, id);
    let DeliveryFailure { since, error } = queue.failure()?;
    let backlog = if queue.message_count() < MAX_MESSAGES { "" } else { ", and its queue is full" };

    let text = format!(
        "the receiver {name} has accepted no message since {since}{backlog}: {error}. Repair it, or change it with \
         'skein notifications add --replace'"
    );
    Some(Finding::of("notifications", Err(text)))
}

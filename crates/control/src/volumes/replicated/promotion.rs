//! Withdraws a user's promotion that is impossible or no longer needed. While it is pending, the leader can make no
//! request of its own.

use super::group::Volume;
use crate::nodes;
use crate::step::{Context, Step};

pub fn withdraw_if_obsolete(cx: &Context<'_>, volume: &mut Volume<'_>, step: &mut Step) {
    let record = volume.stored;
    let Some(node) = record.pending_promotion() else { return };

    // The copies' nodes check this too, unless they run a release before 0.4.0.
    let usable_peer =
        record.replicas_except(node).find(|peer| peer.is_usable() && !nodes::is_lost(cx.cache, &peer.node));
    let reason = match usable_peer {
        Some(peer) => format!("the copy on {} is usable again", peer.node),
        None if !nodes::is_member(cx, node) => "its node was removed".into(),
        None => return,
    };

    volume.next.request = None;
    volume.report("PromotionWithdrawn", format!("The copy on {node} is not promoted: {reason}"), step);
}

//! Checks of a valid object that depend on who writes it.

use api::Object;
use api::errors::ApiError;
use api::kinds::Kind;

use super::Objects;
use crate::access::{Caller, escalation, policy};

impl Objects {
    /// Decides whether the caller may store `new`. The agent's own writes have no caller.
    pub(super) fn guard(&self, kind: &Kind, old: Option<&Object>, new: &Object) -> Result<(), ApiError> {
        match &self.caller {
            Some(caller) if !caller.user.is_admin() => {
                super::token_secrets::guard(caller, old, new)?;
                check_escalation(caller, kind, old, new)
            }
            _ => Ok(()),
        }
    }
}

fn check_escalation(
    caller: &Caller,
    kind: &Kind,
    old: Option<&Object>,
    new: &Object,
) -> Result<(), ApiError> {
    if !policy::KINDS.contains(&kind) {
        return Ok(());
    }
    let grant = escalation::grant(&caller.authorizer.policy(), &caller.user, kind, old, new)?;
    grant.map_or(Ok(()), |grant| grant.check(&caller.user, kind, new.name()))
}

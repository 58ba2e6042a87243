//! Plans the holds around a change of the table: new ones begin before it, and old ones end after it. So a connection
//! always meets either a hold or an endpoint.

use crate::action::Action;
use crate::desired::Desired;
use crate::observed::Observed;
use crate::table::layout::holds::CHAIN;

pub struct Changes {
    pub before: Option<Action>,
    pub after: Option<Action>,
}

pub fn changes(desired: &Desired, observed: &Observed, is_table_recreated: bool) -> Changes {
    let wanted = desired.services.holds();
    let set_wanted = || Action::SetHolds(wanted.clone());

    let table =
        observed.table.as_ref().filter(|table| !is_table_recreated && table.chains.contains_key(CHAIN));
    let Some(table) = table else {
        return Changes { before: None, after: (!wanted.is_empty()).then(set_wanted) };
    };

    let mut both = table.holds.clone();
    both.extend(wanted);

    let has_new_holds = both != table.holds;
    let has_old_holds = both != *wanted || (table.has_unknown_holds && !has_new_holds);
    Changes { before: has_new_holds.then_some(Action::SetHolds(both)), after: has_old_holds.then(set_wanted) }
}

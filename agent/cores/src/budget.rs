//! Divides an amount, such as memory or a number of watches, among the users of a node.
//!
//! The last quarter of the node's amount is reserved for users who hold little, so a few hoarders block nobody else.

use std::collections::BTreeMap;

/// A user holds little up to this fraction of the limit.
const LIGHT_USE_DIVISOR: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub per_user: u64,
    pub per_node: u64,
}

impl Limits {
    pub const NONE: Limits = Limits { per_user: u64::MAX, per_node: u64::MAX };
}

/// Whose limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    User,
    Node,
}

#[derive(Debug)]
pub struct Budget {
    limits: Limits,
    /// A user who holds nothing has no entry.
    by_user: BTreeMap<String, u64>,
    total: u64,
}

impl Budget {
    pub fn new(limits: Limits) -> Budget {
        Budget { limits, by_user: BTreeMap::new(), total: 0 }
    }

    pub fn limits(&self) -> Limits {
        self.limits
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.by_user.keys().map(String::as_str)
    }

    /// Whether the user may take this much more.
    pub fn check(&self, user: &str, amount: u64) -> Result<(), Scope> {
        self.check_against(self.limits.per_user, user, amount)
    }

    /// Whether the user may take more of what already exists and cannot wait: up to twice the user's limit.
    pub fn check_overdraft(&self, user: &str) -> Result<(), Scope> {
        self.check_against(self.limits.per_user.saturating_mul(2), user, 1)
    }

    fn check_against(&self, user_limit: u64, user: &str, amount: u64) -> Result<(), Scope> {
        let wanted = self.by_user.get(user).map_or(amount, |held| held.saturating_add(amount));
        if wanted > user_limit {
            return Err(Scope::User);
        }

        let is_light = wanted <= self.limits.per_user.div_ceil(LIGHT_USE_DIVISOR);
        let reserve = if is_light { 0 } else { self.limits.per_node / 4 };
        if self.total.saturating_add(amount) > self.limits.per_node - reserve {
            return Err(Scope::Node);
        }

        Ok(())
    }

    /// Records an amount without a check, because the size of a response is known only once it exists.
    pub fn add(&mut self, user: &str, amount: u64) {
        self.total += amount;

        if let Some(held) = self.by_user.get_mut(user) {
            *held += amount;
        } else if amount > 0 {
            self.by_user.insert(user.into(), amount);
        }
    }

    /// For an amount that was added.
    pub fn remove(&mut self, user: &str, amount: u64) {
        let Some(held) = self.by_user.get_mut(user) else { return };
        *held -= amount;
        self.total -= amount;

        if *held == 0 {
            self.by_user.remove(user);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget() -> Budget {
        Budget::new(Limits { per_user: 32, per_node: 128 })
    }

    /// Returns how much the user got, and whose limit ended it.
    fn hoard(budget: &mut Budget, user: &str) -> (u64, Scope) {
        let before = budget.total();
        loop {
            match budget.check(user, 1) {
                Ok(()) => budget.add(user, 1),
                Err(scope) => return (budget.total() - before, scope),
            }
        }
    }

    #[test]
    fn hoarders_leave_a_reserve_for_light_users() {
        let mut budget = budget();
        for user in ["a", "b", "c"] {
            assert_eq!(hoard(&mut budget, user), (32, Scope::User));
        }

        for number in 0..16 {
            assert_eq!(hoard(&mut budget, &number.to_string()), (2, Scope::Node));
        }

        assert_eq!(hoard(&mut budget, "late"), (0, Scope::Node));
        assert_eq!(budget.total(), 128);
    }

    #[test]
    fn overdraft_ends_at_twice_the_limit_and_spares_the_reserve() {
        let mut budget = budget();
        budget.add("a", 63);
        assert_eq!(budget.check("a", 1), Err(Scope::User));
        assert_eq!(budget.check_overdraft("a"), Ok(()));

        budget.add("a", 1);
        budget.add("b", 32);
        assert_eq!(budget.check_overdraft("a"), Err(Scope::User));
        assert_eq!(budget.check_overdraft("b"), Err(Scope::Node));
        assert_eq!(budget.check_overdraft("c"), Ok(()));
    }

    #[test]
    fn user_who_holds_nothing_is_forgotten() {
        let mut budget = budget();
        budget.add("a", 5);
        budget.add("b", 0);
        budget.remove("a", 2);
        assert_eq!(Vec::from_iter(budget.users()), ["a"]);

        budget.remove("a", 3);
        budget.remove("b", 0);
        assert_eq!(budget.users().count(), 0);
        assert_eq!(budget.total(), 0);
    }

    #[test]
    fn budget_without_limits_only_counts() {
        let mut budget = Budget::new(Limits::NONE);
        budget.add("a", 1 << 50);

        assert_eq!(budget.check("a", 1 << 50), Ok(()));
        assert_eq!(budget.check_overdraft("a"), Ok(()));
    }
}

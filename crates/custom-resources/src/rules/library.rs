//! The functions that rules can call.

mod authorizer;
mod formatting;
mod lists;
mod network;
mod ordered;
mod standard;
mod strings;
mod time;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::function::Function;

/// The functions of a name, in the order in which they are tried.
pub fn overloads(name: &str) -> &'static [&'static Function] {
    static BY_NAME: LazyLock<BTreeMap<&str, Vec<&Function>>> = LazyLock::new(|| {
        let libraries = [
            standard::FUNCTIONS,
            time::FUNCTIONS,
            strings::FUNCTIONS,
            formatting::FUNCTIONS,
            lists::FUNCTIONS,
            network::FUNCTIONS,
            ordered::FUNCTIONS,
            authorizer::FUNCTIONS,
        ];

        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for function in libraries.into_iter().flatten() {
            by_name.entry(function.name).or_default().push(function);
        }

        by_name
    });

    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

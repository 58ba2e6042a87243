//! Structural schemas: what a definition may declare, and how its objects are pruned, defaulted and validated.

mod causes;
mod check;
mod defaults;
pub(crate) mod formats;
mod keywords;
pub(crate) mod node;
pub(crate) mod path;
pub(crate) mod pattern;
mod prune;
mod rule_check;
mod rule_run;
pub(crate) mod shared;
mod structure;
#[cfg(test)]
mod tests;
mod unique;
mod validate;

use api::Cause;
use serde_json::Value;

use self::causes::Causes;
use self::node::Node;
use self::path::Path;
pub use self::prune::Pruned;

/// Enough for the deepest expression that the token limit allows, in an unoptimized build.
const STACK_BYTES: usize = 64 << 20;

/// The `openAPIV3Schema` of one version of a custom kind.
pub struct Schema {
    root: Node,
}

impl Schema {
    /// The reasons to refuse `open_api` in a definition. `path` is the prefix of their fields.
    pub fn check(open_api: &Value, path: &str) -> Vec<Cause> {
        on_large_stack(|| check::check(open_api, &Path::Root(path)))
    }

    /// Compiles a schema that passed [`Schema::check`]. Patterns and rules are compiled when first used.
    pub fn compile(open_api: &Value) -> Schema {
        Schema { root: Node::root(open_api) }
    }

    /// Removes unknown fields, and nulls that are neither allowed nor defaulted.
    pub fn prune(&self, object: &mut Value) -> Pruned {
        prune::prune(&self.root, object)
    }

    /// Fills in defaults. Stops once they alone exceed the size of any object that can be stored.
    pub fn default(&self, object: &mut Value) {
        defaults::apply(&self.root, object);
    }

    pub fn has_defaults(&self) -> bool {
        self.root.has_defaults
    }

    /// Validates a pruned and defaulted object, except for its own metadata. A value that is unchanged from `old`
    /// is accepted even if it is invalid.
    pub fn validate(&self, old: Option<&Value>, new: &Value) -> Vec<Cause> {
        let run = || {
            let root = Path::Root("");
            let mut causes = Causes::default();
            validate::Validator::default().validate(&self.root, old, new, &root, &mut causes);
            validate::check_embedded_resources(&self.root, new, &root, &mut causes);
            unique::check(&self.root, old, new, &mut causes);

            if self.root.has_rules && causes.prevent_rules() {
                causes.without_field("validation rules were skipped; correct the other errors to run them");
            } else {
                rule_run::Runner::new(true).run(&self.root, old, new, &root, &mut causes);
            }

            causes.into_vec()
        };

        if self.root.has_rules { on_large_stack(run) } else { run() }
    }
}

pub(crate) fn on_large_stack(work: impl FnOnce() -> Vec<Cause> + Send) -> Vec<Cause> {
    with_large_stack(work).unwrap_or_else(|why| {
        let message = format!("Internal error: {why}");
        vec![Cause { reason: "InternalError", message, field: causes::NO_FIELD.into() }]
    })
}

#[expect(clippy::disallowed_methods, reason = "the thread only provides a stack, and is joined at once")]
pub(crate) fn with_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("schema".into()).stack_size(STACK_BYTES);
        match builder.spawn_scoped(scope, work) {
            Ok(thread) => thread.join().map_err(|_| "validation failed unexpectedly".into()),
            Err(error) => Err(format!("cannot start a thread for validation: {error}; try again")),
        }
    })
}

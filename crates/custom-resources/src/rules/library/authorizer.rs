//! The `authorizer` of admission policies. Each method adds one attribute to a permission, and `check` asks for it.

use std::rc::Rc;

use crate::rules::function::Cost::{Fixed, Reads};
use crate::rules::function::{Function, function};
use crate::rules::value::{Evaluated, Meter, Permission, Val, failed, no_overload};

const REFINEMENT: &str = "ResourceCheck.(string) ResourceCheck";

pub const FUNCTIONS: &[Function] = &[
    function("serviceAccount", "Authorizer.(string, string) Authorizer", Reads, |args, meter| {
        let account = (args[1].text()?.to_string(), args[2].text()?.to_string());
        refine(&args[0], meter, |permission| permission.service_account = Some(account))
    }),
    function("path", "Authorizer.(string) PathCheck", Reads, |args, meter| {
        let path = args[1].text()?;
        if path.trim().is_empty() {
            return Err(failed("path must not be empty"));
        }
        refine(&args[0], meter, |permission| permission.path = Some(path.into()))
    }),
    function("group", "Authorizer.(string) GroupCheck", Reads, |args, meter| {
        let group = args[1].text()?;
        refine(&args[0], meter, |permission| permission.group = group.into())
    }),
    function("resource", "GroupCheck.(string) ResourceCheck", Reads, |args, meter| {
        let resource = args[1].text()?;
        if resource.trim().is_empty() {
            return Err(failed("resource must not be empty"));
        }
        refine(&args[0], meter, |permission| permission.resource = resource.into())
    }),
    function("subresource", REFINEMENT, Reads, |args, meter| {
        let subresource = args[1].text()?;
        refine(&args[0], meter, |permission| permission.subresource = subresource.into())
    }),
    function("namespace", REFINEMENT, Reads, |args, meter| {
        let namespace = args[1].text()?;
        refine(&args[0], meter, |permission| permission.namespace = namespace.into())
    }),
    function("name", REFINEMENT, Reads, |args, meter| {
        let name = args[1].text()?;
        refine(&args[0], meter, |permission| permission.name = name.into())
    }),
    // Roles do not depend on selectors.
    function("fieldSelector", REFINEMENT, Reads, |args, meter| refine(&args[0], meter, |_| {})),
    function("labelSelector", REFINEMENT, Reads, |args, meter| refine(&args[0], meter, |_| {})),
    // The evaluator runs this one itself, because only it can reach the roles.
    function("check", "PathCheck.(string) Decision | ResourceCheck.(string) Decision", Fixed, |_, _| {
        Err(no_overload())
    }),
    function("allowed", "Decision.() bool", Fixed, |args, _| match args[0] {
        Val::Decision(is_allowed) => Ok(Val::Bool(is_allowed)),
        _ => Err(no_overload()),
    }),
    // Deciding by roles cannot fail, and gives no reason.
    function("errored", "Decision.() bool", Fixed, |args, _| of_decision(&args[0], Val::Bool(false))),
    function("error", "Decision.() string", Fixed, |args, meter| {
        of_decision(&args[0], Val::string("", meter)?)
    }),
    function("reason", "Decision.() string", Fixed, |args, meter| {
        of_decision(&args[0], Val::string("", meter)?)
    }),
];

fn refine<'a>(receiver: &Val<'a>, meter: &Meter, change: impl FnOnce(&mut Permission)) -> Evaluated<'a> {
    let Val::Permission(permission) = receiver else { return Err(no_overload()) };
    meter.charge_items(8)?;

    let mut refined = Permission::clone(permission);
    change(&mut refined);

    Ok(Val::Permission(Rc::new(refined)))
}

fn of_decision<'a>(receiver: &Val<'a>, result: Val<'a>) -> Evaluated<'a> {
    if matches!(receiver, Val::Decision(_)) { Ok(result) } else { Err(no_overload()) }
}

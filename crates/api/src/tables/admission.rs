//! The tables of quotas, admission webhooks and aggregated APIs.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{AGE, NAME, age_cell, column, number};
use crate::kinds::Column;
use crate::object::Object;
use crate::typed::{APIService, Amount, MutatingWebhookConfiguration, ResourceQuota};

pub const RESOURCE_QUOTA: &[Column] = &[NAME, column("Request"), column("Limit"), AGE];
pub const WEBHOOKS: &[Column] = &[NAME, number("Webhooks"), AGE];
pub const API_SERVICE: &[Column] = &[NAME, column("Service"), column("Available"), AGE];

pub fn resource_quota(object: &Object, now: Timestamp) -> Vec<Value> {
    let status = ResourceQuota::of(object).status();
    let cell = |is_limit: bool| {
        let text = |amount: Option<Amount<'_>>| {
            amount.and_then(|amount| amount.json().as_str()).unwrap_or("0").to_string()
        };
        let hard = status.hard().iter().filter(|(name, _)| name.starts_with("limits.") == is_limit);
        let cells = hard
            .map(|(name, limit)| format!("{name}: {}/{}", text(status.used().get(name)), text(Some(limit))));

        json!(cells.collect::<Vec<_>>().join(", "))
    };

    vec![json!(object.name()), cell(false), cell(true), age_cell(object, now)]
}

pub fn webhooks(object: &Object, now: Timestamp) -> Vec<Value> {
    let count = MutatingWebhookConfiguration::of(object).webhooks().len();
    vec![json!(object.name()), json!(count), age_cell(object, now)]
}

pub fn api_service(object: &Object, now: Timestamp) -> Vec<Value> {
    let service = APIService::of(object).spec().service();
    let status = APIService::of(object).status();
    let location =
        if service.exists() { format!("{}/{}", service.namespace(), service.name()) } else { "Local".into() };
    let available = match status.conditions().find(|condition| condition.type_() == "Available") {
        None => "Unknown".into(),
        Some(condition) if condition.status() == "True" => "True".into(),
        Some(condition) => format!("{} ({})", condition.status(), condition.reason()),
    };

    vec![json!(object.name()), json!(location), json!(available), age_cell(object, now)]
}

//! Merges a Secret's `stringData` into its `data`, and reads its service account token.

use api::Object;
use api::service_accounts::SECRET_TYPE;
use api::typed::Secret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// `stringData` is write-only, and overrides `data`.
pub fn merge_string_data(object: &mut Object) {
    let Some(Value::Object(text)) = object.0.as_object_mut().and_then(|map| map.remove("stringData")) else {
        return;
    };

    for (key, value) in text {
        Secret::edit(object).data().key(&key).set(&STANDARD.encode(value.as_str().unwrap_or("")));
    }
}

pub fn is_token_secret(object: &Object) -> bool {
    (object.api_version(), object.kind()) == ("v1", Secret::KIND.kind)
        && Secret::of(object).type_() == SECRET_TYPE
}

/// The token of a token Secret, unless it is empty.
pub fn token(secret: &Object) -> Option<String> {
    let encoded = Secret::of(secret).data().get("token").filter(|_| is_token_secret(secret))?;
    let bytes = STANDARD.decode(encoded).ok().filter(|bytes| !bytes.is_empty())?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn string_data_is_merged_into_data_and_overrides_it() {
        let mut object = Object(json!({"data": {"a": "YQ==", "b": "Yg=="}, "stringData": {"a": "é\n"}}));
        merge_string_data(&mut object);
        assert_eq!(object.0, json!({"data": {"a": "w6kK", "b": "Yg=="}}));
    }
}

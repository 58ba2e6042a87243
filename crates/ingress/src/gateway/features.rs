//! The features that a GatewayClass reports. The conformance suite selects its tests by them.

use api::Object;
use serde_json::{Value, json};

/// The API requires this order.
const SUPPORTED: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
];

/// `None` for a definition of GatewayClass that lacks the field, or has its early form, a list of strings. Clients of
/// such a release could not read the class.
pub fn supported(definition: &Object) -> Option<Value> {
    let accepts_list = |version: &Value| {
        let status = &version["schema"]["openAPIV3Schema"]["properties"]["status"];
        status.is_null() || status["properties"]["supportedFeatures"]["items"]["type"] == "object"
    };

    let is_accepted = definition.list("/spec/versions").iter().all(accepts_list);
    is_accepted.then(|| SUPPORTED.iter().map(|name| json!({"name": name})).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_sorted_and_need_a_definition_that_has_them() {
        let definition = |item_type: &str| {
            let status = json!({"properties": {"supportedFeatures": {"items": {"type": item_type}}}});
            Object(
                json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": {"status": status}}}}]}}),
            )
        };

        assert!(SUPPORTED.is_sorted());
        assert_eq!(supported(&definition("object")).unwrap()[0], json!({"name": "BackendTLSPolicy"}));
        assert_eq!(supported(&definition("string")), None);
    }
}

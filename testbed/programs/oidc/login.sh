#!/bin/sh
# A credential plugin with kubelogin's flags, which follows the authorization code flow with curl instead of a browser.
# LOGIN names the account.
set -eu

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

scope=openid
for argument in "$@"; do
    case $argument in
        --oidc-issuer-url=*) issuer=${argument#*=} ;;
        --oidc-client-id=*) client=${argument#*=} ;;
        --oidc-extra-scope=*) scope=$scope+${argument#*=} ;;
        --certificate-authority-data=*) echo "${argument#*=}" | base64 -d >"$work/ca.crt" ;;
    esac
done

request() { curl --silent --show-error --noproxy '*' --cacert "$work/ca.crt" "$@"; }

query="client_id=$client&response_type=code&scope=$scope&redirect_uri=$issuer/callback&login_hint=$LOGIN"
callback=$(request --location --cookie-jar "$work/cookies" --output /dev/null --write-out '%{url_effective}' "$issuer/auth?$query")
code=${callback#*\?code=}

request --fail --user "$client:a-client-secret-of-thirty-two-bytes" --output "$work/tokens" \
    --data "grant_type=authorization_code&redirect_uri=$issuer/callback&code=${code%%&*}" "$issuer/token"
jq '{apiVersion: "client.authentication.k8s.io/v1", kind: "ExecCredential", status: {token: .id_token}}' "$work/tokens"

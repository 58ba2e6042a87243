#!/bin/sh
# Runs Glewlwyd from the unpacked packages in /srv/glewlwyd, and plays its administrator and a browser.
#
#   provider.sh serve ADDRESS           creates the certificate and the database, and serves HTTPS
#   provider.sh configure ADDRESS       adds the client skein, and the users ann and bob
#   provider.sh new-key ADDRESS NAME    replaces the key that signs tokens
#   provider.sh sign-in ADDRESS USER    follows the authorization code flow, and prints the ID token
set -eu
cd /srv

root=/srv/glewlwyd
api=https://$2:4593/api
callback=http://localhost:8000

serve() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -out ca.crt -keyout ca.key
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=provider -addext "subjectAltName=IP:$1" -addext basicConstraints=CA:FALSE \
        -CA ca.crt -CAkey ca.key -out provider.crt -keyout provider.key
    zcat $root/usr/share/doc/glewlwyd/database/init.sqlite3.sql.gz | sqlite3 provider.db

    cat >provider.conf <<END
port = 4593
external_url = "https://$1:4593"
login_url = "login.html"
api_prefix = "api"
log_mode = "console"
log_level = "INFO"
user_module_path = "$root/usr/lib/glewlwyd/user"
client_module_path = "$root/usr/lib/glewlwyd/client"
user_auth_scheme_module_path = "$root/usr/lib/glewlwyd/scheme"
plugin_module_path = "$root/usr/lib/glewlwyd/plugin"
use_secure_connection = true
secure_connection_key_file = "/srv/provider.key"
secure_connection_pem_file = "/srv/provider.crt"
hash_algorithm = "SHA512"
database = {type = "sqlite3"; path = "/srv/provider.db";}
END
    exec glewlwyd --config-file provider.conf
}

request() { curl --silent --show-error --fail-with-body --noproxy '*' --cacert ca.crt --cookie cookies --cookie-jar cookies "$@"; }

# send METHOD PATH BODY
send() { request --request "$1" --header 'content-type: application/json' --data "$3" "$api/$2" >&2; }

log_in() {
    rm -f cookies
    send POST auth/ "{\"username\": \"$1\", \"password\": \"password\"}"
}

# Prints the settings of the OpenID Connect plugin, with a new key.
plugin() {
    openssl genpkey -algorithm rsa -quiet -out "$1.key"
    openssl pkey -in "$1.key" -pubout -out "$1.public"

    jq --null-input --arg issuer "$api/oidc" --rawfile key "$1.key" --rawfile public "$1.public" '{
        module: "oidc", name: "oidc", display_name: "oidc", parameters: {
            iss: $issuer, "jwt-type": "rsa", "jwt-key-size": "256", key: $key, cert: $public, "jwks-show": true,
            "access-token-duration": 3600, "refresh-token-duration": 3600, "code-duration": 600, "refresh-token-rolling": false,
            "allow-non-oidc": false, "auth-type-code-enabled": true, "auth-type-token-enabled": false, "auth-type-id-token-enabled": true,
            "auth-type-none-enabled": false, "auth-type-password-enabled": false, "auth-type-client-enabled": false,
            "auth-type-refresh-enabled": true, "subject-type": "public", "email-claim": "mandatory", "email-claim-scope": [],
            claims: [{name: "groups", "user-property": "scope", type: "string", mandatory: true, "on-demand": false, scope: []}]}}'
}

configure() {
    log_in admin
    send POST mod/plugin/ "$(plugin first)"
    send POST client/ "{\"client_id\": \"skein\", \"confidential\": true, \"password\": \"secret\", \"redirect_uri\": [\"$callback\"],
        \"authorization_type\": [\"code\"], \"token_endpoint_auth_method\": [\"client_secret_basic\"], \"scope\": []}"

    # A user's scopes are the claim `groups`.
    send POST scope/ '{"name": "developers", "password_required": true, "scheme": {}}'
    send POST user/ '{"username": "ann", "email": "ann@example.org", "password": "password", "scope": ["openid", "developers"]}'
    send POST user/ '{"username": "bob", "email": "bob@example.org", "password": "password", "scope": ["openid"]}'
}

new_key() {
    log_in admin
    send PUT mod/plugin/oidc "$(plugin "$1")"
    send PUT mod/plugin/oidc/reset '{}'
}

sign_in() {
    log_in "$1"
    send PUT auth/grant/skein '{"scope": "openid"}'

    query="client_id=skein&response_type=code&scope=openid&nonce=once&redirect_uri=$callback&g_continue"
    location=$(request --output /dev/null --write-out '%{redirect_url}' "$api/oidc/auth?$query")
    code=${location#*code=}

    request --user skein:secret --data "grant_type=authorization_code&client_id=skein&redirect_uri=$callback&code=${code%%&*}" \
        "$api/oidc/token" | jq --exit-status --join-output .id_token
}

case $1 in
    serve) serve "$2" ;;
    configure) configure ;;
    new-key) new_key "$3" ;;
    sign-in) sign_in "$3" ;;
    *) echo "unknown command '$1': see the top of this file" >&2; exit 2 ;;
esac

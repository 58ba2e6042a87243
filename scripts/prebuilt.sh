# shellcheck shell=bash
# Finds binaries that were built elsewhere. It sets $binary to SKEIN_BIN, and $testbed to TESTBED_BIN or to the testbed next to
# SKEIN_BIN. Each is an absolute path, or empty.

binary=${SKEIN_BIN:+$(realpath -m "$SKEIN_BIN")}
testbed=${TESTBED_BIN:+$(realpath -m "$TESTBED_BIN")}

for sibling in ${binary:+skein-testbed testbed}; do
    if [ -z "$testbed" ] && [ -f "${binary%/*}/$sibling" ]; then testbed=${binary%/*}/$sibling; fi
done

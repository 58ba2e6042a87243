from localhost/onbuild
run echo $BUILT >> /listed
entrypoint exec cat /listed

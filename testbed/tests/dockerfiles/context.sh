# Makes the directory that all these Dockerfiles are built from.
set -e
mkdir -p /srv/context && cd /srv/context
mkdir -p src/lib public/empty conf dist node_modules/old .git
for file in package.json package-lock.json entrypoint.sh README.md NOTES.md src/main.js src/lib/a.js src/lib/debug.log \
    public/index.html 'public/two words.html' public/größe.css conf/a.conf conf/b.conf node_modules/old/x .git/HEAD; do
    echo "$file" > "$file"
done
printf '%s\n' '# Not for images.' .git node_modules/ '**/*.log' '*.md' '!README.md' > .dockerignore
ln -s a.conf conf/current
ln -s /etc/hostname public/outside
chmod 600 conf/b.conf
chown -hR 1234:1234 .
tar -czf dist/tool.tar.gz src
tar -cJf dist/tool.tar.xz conf
tar -c public | busybox bzip2 > dist/tool.tar.bz2
gzip < README.md > dist/plain.gz
echo hunter2 > /srv/token

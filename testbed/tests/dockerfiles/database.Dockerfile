FROM localhost/base
ENV DATA=/var/lib/db/data
RUN set -eux; \
	echo db:x:70: >> /etc/group; \
	echo db:x:70:70::/var/lib/db:/bin/sh >> /etc/passwd; \
# The entry point makes it private.
	mkdir -p -m 1777 "$DATA"; chown db:db "$DATA"; \
	mkdir -m 3777 /var/run/db; chown db:db /var/run/db
VOLUME $DATA
COPY --chmod=755 entrypoint.sh /usr/local/bin/
ENTRYPOINT ["entrypoint.sh"]
HEALTHCHECK --interval=1m30s --timeout=3s --retries=5 CMD nc localhost 5432 || exit 1
CMD ["db"]

FROM localhost/base AS made
RUN mkdir -p /out/shared && cd /out && echo a > helper && chmod 4755 helper && ln helper twin \
 && chown 5:6 shared && chmod 2775 shared && mkfifo pipe && touch shared/$(printf 'long%.0s' $(seq 50))

FROM made
RUN rm /out/pipe
COPY --from=made /out/shared /again/
COPY --chown=7:8 --chmod=640 conf/a.conf /etc/new/deep/
USER 5:6
RUN id -u > /out/shared/who

FROM localhost/base AS build
WORKDIR /src
COPY src .
RUN mkdir /out && cat main.js lib/*.js > /out/server && chmod 555 /out/server

FROM scratch
COPY --from=build /out/server /server
COPY --from=0 /etc/passwd /etc/group /etc/
USER 65532:65532
ENTRYPOINT ["/server"]

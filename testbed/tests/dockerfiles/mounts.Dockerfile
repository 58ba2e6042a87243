# syntax=docker/dockerfile:1
FROM localhost/base AS tools
RUN echo tool > /opt/tool

FROM localhost/base
# At new paths: buildah 1.28 removes from the image what a mount has covered.
RUN --mount=type=cache,target=/var/cache/dl echo kept > /var/cache/dl/download
RUN --mount=type=cache,target=/var/cache/dl cp /var/cache/dl/download /from-cache
RUN --mount=type=bind,source=src,target=/src cp /src/main.js /from-bind
RUN --mount=type=bind,from=tools,source=/opt,target=/tools cp /tools/tool /from-stage
RUN --mount=type=secret,id=token,target=/run/token wc -c < /run/token > /from-secret
RUN --mount=type=tmpfs,target=/scratch touch /scratch/gone

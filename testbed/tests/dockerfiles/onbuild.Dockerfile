FROM localhost/base
WORKDIR /app
ONBUILD COPY src/ ./
ONBUILD RUN ls > /listed
ONBUILD ENV BUILT=yes

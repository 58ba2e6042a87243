FROM localhost/base AS common
ENV VIRTUAL_ENV=/opt/venv \
    # Output is not held back.
    PYTHONUNBUFFERED=1
ENV PATH="$VIRTUAL_ENV/bin:$PATH"

FROM common AS wheels
RUN mkdir -p $VIRTUAL_ENV/bin && ln -s /bin/sh $VIRTUAL_ENV/bin/python && echo "$PATH" > $VIRTUAL_ENV/path

FROM common AS unused
RUN false

FROM common
COPY --from=wheels $VIRTUAL_ENV $VIRTUAL_ENV
WORKDIR /srv
WORKDIR app
COPY src/main.js main.py
ENTRYPOINT ["python"]
CMD ["main.py"]

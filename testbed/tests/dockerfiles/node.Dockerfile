FROM localhost/base
RUN echo node:x:1000: >> /etc/group && echo node:x:1000:1000::/home/node:/bin/sh >> /etc/passwd \
 && mkdir -p /home/node && chown node:node /home/node
WORKDIR /usr/src/app
COPY package*.json ./
RUN mkdir -p node_modules/.bin node_modules/pad && cp package.json node_modules/pad/ \
    && ln -s ../pad/cli.js node_modules/.bin/pad
COPY --chown=node:node . .
ENV NODE_ENV production
USER node
CMD node src/main.js

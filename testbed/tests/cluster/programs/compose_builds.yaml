services:
  file:
    build: .
  text:
    profiles: [tools]
    build:
      context: .
      dockerfile_inline: |
        FROM small:1
        CMD echo ${KIND:-inline} $$WORD

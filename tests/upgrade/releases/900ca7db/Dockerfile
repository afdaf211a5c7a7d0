FROM tiny:1
RUN ["/show", "/greeting"]
LABEL step=last

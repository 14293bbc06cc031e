FROM scratch
COPY . /
RUN ["/bin/busybox", "--install", "-s", "/bin"]

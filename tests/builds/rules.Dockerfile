# Rules that other builders got wrong. Each stage checks itself, and also passes with dockerd.
FROM busybox AS base
SHELL ["/bin/sh", "-exc"]
RUN /bin/busybox --install -s /bin; echo app:x:1000:1001::/home/app:/bin/sh >>/etc/passwd; \
    printf 'app:x:1001:\nextra:x:1002:app\n' >>/etc/group; chmod 1777 /tmp
COPY --chmod=755 <<'EOF' /bin/is
#!/bin/sh
wanted=$1; shift; found=$(echo $("$@"))
[ "$found" = "$wanted" ] || { echo "$*: $found, not $wanted"; exit 1; }
EOF

FROM base AS unused-stage-does-not-run
RUN false

FROM base AS source
COPY capable /made/
RUN cd /made; echo x >a; ln a b; echo y >setuid; chown 5:6 setuid; chmod 4755 setuid; mkfifo pipe; \
    ln -s /made/a /link; mkdir -p /old/dir; touch /old/gone /old/dir/gone; chown 3:4 /made; chmod 750 /made
RUN rm -r /old/gone /old/dir; mkdir /old/dir; touch /old/dir/new

FROM base AS only-a-named-link-is-followed
COPY absolute /t/file
COPY folder /t/dir
COPY --from=source /link /t/
RUN cd /t; is 'one x' cat file link; test ! -L file -a ! -L link -a ! -L dir; \
    is file readlink dir/link; is /nowhere readlink dir/dangling; is 2 stat -c %h dir/twin

FROM base AS hard-links-owners-and-setuid-survive
COPY --from=source /made /t/plain
COPY --from=source --chown=9:9 /made /t/owned/
RUN cd /t; test plain/a -ef plain/b -a -p plain/pipe; is '5:6:4755 9:9:4755' stat -c %u:%g:%a plain/setuid owned/setuid

FROM source AS deleted-files-stay-deleted
COPY --from=source /old /t
RUN is '/t /t/dir /t/dir/new /old /old/dir /old/dir/new' find /t /old

FROM base AS chown-covers-only-new-folders
RUN mkdir -m 711 /t; chown 3:4 /t
COPY private /t
COPY --chown=app dir /t/new/dir
COPY --chown=77 --chmod=600 private/file /tmp/
RUN mkdir -m 2775 /t/shared; chgrp 9 /t/shared
COPY --chmod=770 private /t/shared/new
RUN is '3:4:711 0:0:1777 77:77:600 0:9:2750' stat -c %u:%g:%a /t /tmp /tmp/file /t/shared/new; \
    is '1000:1001 1000:1001 1000:1001' stat -c %u:%g /t/new /t/new/dir/sub /t/new/dir/link

FROM base AS user-has-workdir-groups-and-home
USER app
WORKDIR /t/work
RUN is '1000:1001 1000:1001' stat -c %u:%g /t /t/work; is '1001 1002' id -G; is /home/app echo $HOME
USER 4242
RUN is 4242 id -u

FROM base AS with-argument
ARG WORD=inherited
FROM with-argument AS argument-reaches-derived-stages
WORKDIR /t
RUN is inherited echo $WORD

FROM base AS later-of-env-and-arg-wins
ENV A=env
ARG A=arg B=arg
ENV B=env
WORKDIR /t
RUN is 'arg env' echo $A $B $WORD

FROM base AS writes-below-a-volume-are-kept
VOLUME /t
RUN mkdir -p /t; echo kept >/t/file
RUN is kept cat /t/file

FROM base AS wildcard-may-match-nothing
COPY nothing* d?r/*/*.md /t/
RUN is note.md ls /t

FROM base AS only-add-unpacks-archives
ADD a.tar.xz plain.gz b.tgz /t/
COPY b.tgz /t/
RUN is 'b.tgz inner plain.gz private' ls /t; is 7:8:2 stat -c %u:%g:%h /t/inner/file

FROM base AS exception-reaches-into-an-ignored-folder
COPY ignored /t
RUN is keep ls /t/deep

FROM base AS destination-follows-links-within-the-image
RUN mkdir /t; ln -s ../../../../t /up; ln -s /t/new /dangling
COPY private/file /up/
WORKDIR /up/work
COPY private/file /dangling
RUN is 'file new work' ls /t

FROM base AS mounts-stay-out-of-the-layer
RUN --mount=source=dir,target=/m/context,rw --mount=from=source,source=/link,target=/m/file \
    --mount=type=cache,target=/m/cache,uid=5,mode=0700 --mount=type=tmpfs,target=/t/memory \
    --mount=type=cache,from=source,source=/made,target=/m/seeded --mount=type=secret,id=absent \
    is 'one x x' cat /m/context/file /m/file /m/seeded/a; is 5:700 stat -c %u:%a /m/cache; \
    touch /m/context/new /m/cache/kept /t/memory/lost /t/file; ! touch /m/file
RUN --network=none test ! -e /m -a ! -e /run -a ! -e /sys/class/net/eth0; is file ls /t
RUN --mount=source=dir,target=/c --mount=type=cache,target=/m/cache,uid=5,mode=0700,sharing=locked <<EOF
#!/bin/sh
test ! -e /c/new -a -e /m/cache/kept && ! mount -t tmpfs none /t
EOF

FROM base AS times-stay-exact
COPY private/file /t/
RUN chmod 600 /t/file
RUN --mount=source=private,target=/m is '2001-09-09 01:46:40.500000000 +0000' sh -c 'stat -c %y /[tm]/file | uniq'

FROM base AS step-has-only-the-files-of-its-image
RUN test ! -e /.dockerenv -a ! -e /etc/hostname; ln -s /proc/mounts /etc/mtab; echo box >/etc/hostname
RUN sed -i s/b/f/ /etc/hostname; is fox cat /etc/hostname; mkdir /t; mv /etc/hostname /t

FROM base AS workdir-of-an-unknown-user-belongs-to-root
USER later
WORKDIR /t/w
USER root
RUN is 0:0 stat -c %u:%g /t/w

FROM base AS with-command
CMD ["inherited"]

FROM with-command
COPY --from=only-a-named-link-is-followed /t /t/links
COPY --from=hard-links-owners-and-setuid-survive /t /t/attributes
COPY --from=deleted-files-stay-deleted /t /t/deleted
COPY --from=chown-covers-only-new-folders /t /t/chown
COPY --from=user-has-workdir-groups-and-home /t /t/user
COPY --from=argument-reaches-derived-stages /t /t/argument
COPY --from=later-of-env-and-arg-wins /t /t/env
COPY --from=writes-below-a-volume-are-kept /t /t/volume
COPY --from=wildcard-may-match-nothing /t /t/wildcard
COPY --from=only-add-unpacks-archives /t /t/add
COPY --from=exception-reaches-into-an-ignored-folder /t /t/ignored
COPY --from=destination-follows-links-within-the-image /t /t/destination
COPY --from=mounts-stay-out-of-the-layer /t /t/mounts
COPY --from=times-stay-exact /t /t/times
COPY --from=step-has-only-the-files-of-its-image /t /t/own
COPY --from=workdir-of-an-unknown-user-belongs-to-root /t /t/later
ENTRYPOINT ["echo"]

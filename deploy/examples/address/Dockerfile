FROM python:3.13-alpine
COPY hold.py /
USER nobody
CMD ["python3", "-u", "/hold.py"]

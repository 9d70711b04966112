tls:
  certificates:
    - {certFile: /certificates/home.pem, keyFile: /certificates/home.key}

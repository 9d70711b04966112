tls:
  certificates:
    - {certFile: /config/home.pem, keyFile: /config/home.key}

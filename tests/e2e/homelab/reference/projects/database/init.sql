\getenv password POSTGRES_PASSWORD
CREATE USER miniflux PASSWORD :'password';
CREATE DATABASE miniflux OWNER miniflux;
CREATE USER login PASSWORD :'password';
CREATE DATABASE login OWNER login;

\connect login login
CREATE TABLE users (name text PRIMARY KEY, password text);
-- The password is "sesame".
INSERT INTO users VALUES ('ann', '{SHA}CEo1Ae3vaEXy8eQZjsOiuBz1xrw=');
